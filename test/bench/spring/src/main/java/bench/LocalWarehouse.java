package bench;

import bench.Entities.Price;
import bench.Entities.Product;
import bench.Entities.Stock;
import jakarta.persistence.EntityManager;
import jakarta.persistence.LockModeType;
import jakarta.persistence.PersistenceContext;
import java.util.List;
import org.springframework.context.annotation.Profile;
import org.springframework.transaction.PlatformTransactionManager;
import org.springframework.transaction.support.TransactionTemplate;
import org.springframework.web.bind.annotation.PostMapping;
import org.springframework.web.bind.annotation.RequestBody;
import org.springframework.web.bind.annotation.RestController;

/** Works on the warehouse's database. Only the profile warehouse serves it over HTTP. */
@RestController
@Profile("!sales")
class LocalWarehouse implements Warehouse {
    private final TransactionTemplate transaction;

    @PersistenceContext(unitName = "warehouse")
    private EntityManager warehouse;

    LocalWarehouse(PlatformTransactionManager warehouseManager) {
        transaction = new TransactionTemplate(warehouseManager);
    }

    @Override
    @PostMapping(PATH)
    public List<Sale> sell(@RequestBody Order order) {
        return transaction.execute(_ -> {
            List<Sale> sales = order.items().stream().map(item -> price(item, order.currency())).toList();

            // Checkouts compete for these rows. They lock them in the order of the products, and so never deadlock.
            for (Item item : order.items()) {
                warehouse.find(Stock.class, item.product(), LockModeType.PESSIMISTIC_WRITE).sold += item.quantity();
            }
            return sales;
        });
    }

    private Sale price(Item item, String currency) {
        Product product = warehouse.find(Product.class, item.product());
        Price price = warehouse
                .createQuery("from Price where product = ?1 and currency = ?2", Price.class)
                .setParameter(1, item.product())
                .setParameter(2, currency)
                .getSingleResult();
        return new Sale(item, product.name, item.quantity() * price.cents);
    }
}
