package bench;

import bench.Entities.Address;
import bench.Entities.CartItem;
import bench.Entities.Customer;
import bench.Entities.Line;
import bench.Entities.Price;
import bench.Entities.Product;
import bench.Entities.Purchase;
import bench.Entities.Stock;
import io.github.concordattx.spring.ConcordatTransaction;
import jakarta.persistence.EntityManager;
import jakarta.persistence.LockModeType;
import jakarta.persistence.PersistenceContext;
import java.util.List;
import org.springframework.stereotype.Service;

/** The checkout: with a cart of two items, it sends ten queries, three INSERTs and two UPDATEs to two databases. */
@Service
public class Shop {
    private final Persistence.Transactions transactions;

    @PersistenceContext(unitName = "sales")
    private EntityManager sales;

    @PersistenceContext(unitName = "warehouse")
    private EntityManager warehouse;

    Shop(Persistence.Transactions transactions) {
        this.transactions = transactions;
    }

    /** With Narayana, the annotation has no effect, and the inner transaction joins the outer one. */
    @ConcordatTransaction
    public void checkout(int customer) {
        transactions
                .sales()
                .executeWithoutResult(_ -> transactions.warehouse().executeWithoutResult(_ -> buyCart(customer)));
    }

    private void buyCart(int customerId) {
        Customer customer = sales.find(Customer.class, customerId);
        Address address = sales.find(Address.class, customerId);
        long earlierPurchases = sales.createQuery("select count(*) from Purchase where customer = ?1", Long.class)
                .setParameter(1, customerId)
                .getSingleResult();
        List<CartItem> cart = sales.createQuery("from CartItem where customer = ?1 order by product", CartItem.class)
                .setParameter(1, customerId)
                .getResultList();
        List<Line> lines = cart.stream().map(item -> lineFor(item, customer)).toList();

        Purchase purchase = new Purchase();
        purchase.customer = customerId;
        purchase.recipient = String.join(", ", customer.name, address.street, address.city);
        purchase.welcome = earlierPurchases == 0;
        purchase.total = lines.stream().mapToLong(line -> line.cents).sum();
        sales.persist(purchase);

        // Checkouts compete for these rows. They lock them in the order of the products, and so never deadlock.
        for (Line line : lines) {
            warehouse.find(Stock.class, line.product, LockModeType.PESSIMISTIC_WRITE).sold += line.quantity;
            line.purchase = purchase;
            sales.persist(line);
        }
    }

    private Line lineFor(CartItem item, Customer customer) {
        Product product = warehouse.find(Product.class, item.product);
        Price price = warehouse
                .createQuery("from Price where product = ?1 and currency = ?2", Price.class)
                .setParameter(1, item.product)
                .setParameter(2, customer.currency)
                .getSingleResult();

        Line line = new Line();
        line.product = item.product;
        line.description = product.name;
        line.quantity = item.quantity;
        line.cents = item.quantity * price.cents;
        return line;
    }
}
